"""The admin HTTP API: status, inspection, and the changes that operators propose to the log."""
