"""The only code that reads an application's SQL. `lexer` splits it into tokens, and `statements` interprets them."""
