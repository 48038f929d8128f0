"""The patches and private APIs of torch that both the diagnosis and the training need."""
