"""The volumes and Pods that we write or complete."""
