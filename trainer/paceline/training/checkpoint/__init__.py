"""The checkpoint format, and how checkpoints are scheduled, written, committed and restored."""
