"""Every patch of torch and every use of its private APIs, so that a torch upgrade touches one package."""
