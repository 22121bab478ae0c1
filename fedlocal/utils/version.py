"""The version of this source code.

The metadata of an editable install keep their version after `git pull`, so they are not read.
"""

__version__ = "0.11.0.dev0"
