"""The private APIs of launchers that are needed to read their command lines."""
