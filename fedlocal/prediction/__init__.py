"""The trained models of run folders: `fedlocal.predict` and `fedlocal.read_checkpoint`."""
