"""Detects damage in published trees.

`comparing` compares files with a manifest, `tree_check` combines such comparisons into the check of
a whole tree, and `judging` classifies the outcome. `checker` runs the checks and discards damaged
trees, before each mount and periodically for `inspection`. `verifying` runs the same checks for
the commands, and reports the damage to the cache's owner.
"""
