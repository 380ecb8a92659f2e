"""Conformance test suites for both built-in and third-party implementations of coordlib's interfaces."""
