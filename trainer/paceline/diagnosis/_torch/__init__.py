"""The patches and private APIs of torch that only the diagnosis needs."""
