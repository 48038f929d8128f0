"""Checkpoints: the state that a training resumes from, committed atomically and verified before use."""
