"""The operator's tools: the command line, the console, the doctor and the HTTP listener."""
