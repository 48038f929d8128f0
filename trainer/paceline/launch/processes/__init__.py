"""Read a process tree, stop it, and copy its output. Local runs, pods and the command wrapper use this package."""
