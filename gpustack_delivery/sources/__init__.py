"""Where models come from: the sources' clients, and local folders."""
