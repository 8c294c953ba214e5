"""The generators of the manual's reference pages, its benchmark figures and its site."""
