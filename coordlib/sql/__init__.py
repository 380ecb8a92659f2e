"""
The only code that reads an application's SQL.

`lexer` splits it into tokens. From those, `statements` works out what a statement does to its connection, and `keys`
finds the rows that a query selects by key. `vocabulary` lists the keywords and functions that are known to be harmless.
`splitting`, `expressions`, `settings` and `routines` each do one step of the work of `statements`.
"""
