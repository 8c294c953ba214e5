"""A tenant's program: loads a model, saves it, loads the copy, and prints what each computes.

python job.py MODEL [REVISION]
"""

import json
import sys

import torch
from transformers import AutoModel, AutoTokenizer

SENTENCES = ["The weather is lovely today.", "It's so sunny outside!", "He drove to the stadium."]


def similarities(name: str, revision: str | None, save_as: str) -> list[float]:
    """Return the cosine similarity of each pair of sentences."""
    tokenizer = AutoTokenizer.from_pretrained(name, revision=revision)
    model = AutoModel.from_pretrained(name, revision=revision)
    for part in (tokenizer, model):
        part.save_pretrained(save_as)
    with torch.no_grad():
        states = [model(**tokenizer(one, return_tensors="pt"))[0][0] for one in SENTENCES]
    means = [state.mean(dim=0) for state in states]
    pairs = ((0, 1), (0, 2), (1, 2))
    return [float(torch.cosine_similarity(means[a], means[b], dim=0)) for a, b in pairs]


if __name__ == "__main__":
    mounted = similarities(sys.argv[1], next(iter(sys.argv[2:]), None), "saved")
    json.dump({"mounted": mounted, "saved": similarities("saved", None, "again")}, sys.stdout)
