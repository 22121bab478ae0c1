"""Run the `fedlocal` command as `python -m fedlocal`."""

from fedlocal.cli.main import main

if __name__ == "__main__":
    main()
