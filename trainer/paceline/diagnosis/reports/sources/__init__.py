"""The sources that commands read a training from: run folders, local processes and saved reports."""
