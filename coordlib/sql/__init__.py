"""The only code that reads an application's SQL. `lexer` splits it into tokens, and the others interpret them."""
