"""The controllers for models that no source confirms: who may have them, and which copies stay."""
