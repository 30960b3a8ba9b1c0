"""Value types and their encodings: messages, commands, definitions and errors. No I/O."""
