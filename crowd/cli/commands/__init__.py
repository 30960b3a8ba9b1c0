"""The commands of `crowd`, one module each. Only the chosen command's module is imported.

To add a command:

- Add a line to ``COMMANDS`` in ``crowd.cli``, which `crowd --help` prints.
- Add a module here whose ``add_arguments`` declares the arguments and sets ``run=`` to a function
  that returns the exit status. `CommandParser` has methods for the shared options.
- Add a section with an empty table to docs/reference/commands.md, and run `python -m tests.tables`.
"""
