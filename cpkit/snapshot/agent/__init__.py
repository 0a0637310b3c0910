"""The code that reads a node's facts. `cpkit.snapshot.remote` sends it over SSH and runs it from memory.

It can use only Python 3.9, the standard library, and `cpkit.layout.paths`. It changes nothing on the node and never
returns a private key. The node compiles each module when it is imported, so keep the imports of `health` few.
"""
