"""What the diagnosis, the training and the launchers all build on: transport, storage, files and the terminal."""
