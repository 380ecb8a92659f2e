# An image that runs one member. The build context is the root of the repository.
# docs/operate/deployment.md shows how to start three members with the Compose file in this folder.
FROM python:3.15-slim

COPY pyproject.toml constraints.txt README.md LICENSE /src/
COPY coordlib /src/coordlib
COPY transports /src/transports
# pip compiles the bytecode, which the user below could not save. With uv, add --compile-bytecode.
RUN pip install --no-cache-dir --constraint /src/constraints.txt "/src[http]"

# A new volume takes its owner from the directory on which it is mounted.
RUN useradd --system --create-home --home-dir /var/lib/shop shop
USER shop

EXPOSE 7400 8000

# To run your own application, install it above and replace this command. Keep the list form, because a shell would
# not forward SIGTERM.
CMD ["coordlib", "serve", "--http", ":8000"]
