"""Loaders of texts, token files and chats."""
