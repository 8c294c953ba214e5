"""How an artifact resolves, and what its status says."""
