"""What all views of a training share: the levels of metrics, colours, and the wording of common facts."""
