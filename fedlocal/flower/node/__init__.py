"""The code behind the ClientApp, which trains and evaluates a node's clients."""
