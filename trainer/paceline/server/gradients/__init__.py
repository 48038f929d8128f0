"""A gradient's path through a parameter server: connections, sequencing, the update and the reply."""
