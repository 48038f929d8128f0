"""Transport, storage, files and terminal output, which the diagnosis, the training and the launchers all use."""
