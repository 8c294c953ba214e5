"""Prefetches, and the stores and budgets that they count against."""
