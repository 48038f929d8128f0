"""The story of a training: measuring its timeline, reading it from a run folder, and showing it as text or HTML."""
