"""The `demo` command: delivers a model from Hugging Face to Pods on the embedded cluster.

`command` is imported late, so that `--help` works without the extra `demo`.
"""

import argparse
from typing import Final

from gpustack_delivery.cli.commands import import_command
from gpustack_delivery.terminal import non_empty

DEFAULT_REPOSITORY: Final = "sentence-transformers/all-MiniLM-L6-v2"
DEFAULT_ALLOW: Final = ("*.safetensors", "*.json", "*.txt")
"""The files to take from the default repository, which has its weights in several formats."""

EXAMPLES: Final = """\
  gpustack-delivery demo                         # all-MiniLM-L6-v2, 87 MiB
  gpustack-delivery demo openai-community/gpt2@main \\
      --ignore onnx/ --ignore '*.tflite' --ignore '*.ot'
  gpustack-delivery demo --model-dir ~/my-model  # any folder, without a network
  gpustack-delivery demo --stay                  # and leave the cluster to kubectl

HF_TOKEN or the login of `hf`, HF_ENDPOINT, HTTPS_PROXY, NO_PROXY, SSL_CERT_FILE and
REQUESTS_CA_BUNDLE apply. Two copies of the model are kept below TMPDIR until the demo ends.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "repository",
        nargs="?",
        type=non_empty,
        metavar="REPOSITORY[@REVISION]",
        help=f"a model on Hugging Face; by default {DEFAULT_REPOSITORY}, or a generated model "
        "where the hub cannot be reached",
    )
    source.add_argument(
        "--model-dir",
        type=non_empty,
        metavar="DIR",
        help="deliver a folder, such as a Hugging Face snapshot, from an emulated hub",
    )
    source.add_argument(
        "--generated", action="store_true", help="deliver a generated model from an emulated hub"
    )
    for flag, text in (("--allow", "include only"), ("--ignore", "exclude")):
        parser.add_argument(
            flag,
            action="append",
            default=[],
            metavar="PATTERN",
            help=f"{text} matching files; repeatable",
        )
    parser.add_argument(
        "--json", action="store_true", help="end with one JSON object that holds the outcome"
    )
    parser.add_argument(
        "--stay", action="store_true", help="keep the cluster for kubectl, until Ctrl-C"
    )


def run(args: argparse.Namespace) -> int:
    """Run the demo; return 0 if all its checks pass."""
    return import_command("conformance.demo.command").run(args)
