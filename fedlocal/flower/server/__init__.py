"""The code behind the ServerApp: find the sites, request each round, and deliver the model."""
