"""Flags for extra labels, annotations and pull Secrets on warm-up Pods."""

import argparse
import re
from collections.abc import Callable
from typing import Final

from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.decisions.pods.rendering import PodAdditions

KEY: Final = re.compile(
    r"(?:[a-z0-9][a-z0-9.-]{0,252}/)?[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
)
_LABEL: Final = re.compile(r"(?:[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?)?")
_ANNOTATION: Final = re.compile(r".*", re.DOTALL)
_RESERVED_PREFIX: Final = "worker.gpustack.ai/"
_QUEUE: Final = "kueue.x-k8s.io/queue-name"


def add_pod_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that set the labels, annotations and pull Secrets of warm-up Pods."""
    add = parser.add_argument
    for what, value in (("label", _LABEL), ("annotation", _ANNOTATION)):
        add(
            f"--warm-up-pod-{what}",
            action="append",
            default=[],
            type=_pair(value),
            metavar="KEY=VALUE",
            help=f"{what} of every warm-up Pod; repeatable",
        )
    add(
        "--warm-up-pull-secret",
        action="append",
        default=[],
        type=_name,
        metavar="NAME",
        help="pull warm-up Pods' image with this Secret of their namespace; repeatable",
    )


def additions(args: argparse.Namespace) -> PodAdditions:
    """Return the labels, annotations and pull Secrets that the flags add to warm-up Pods."""
    return PodAdditions(
        dict(args.warm_up_pod_label),
        dict(args.warm_up_pod_annotation),
        tuple(args.warm_up_pull_secret),
    )


def _pair(values: re.Pattern[str]) -> Callable[[str], tuple[str, str]]:
    """Return a parser for KEY=VALUE that rejects the worker's own keys and Kueue's queue label.

    Rule: MP-POD-06.
    """

    def read(text: str) -> tuple[str, str]:
        key, equals, value = text.partition("=")
        if not (equals and KEY.fullmatch(key) and values.fullmatch(value) and value.isprintable()):
            raise argparse.ArgumentTypeError(f"must be KEY=VALUE in Kubernetes syntax: {text!r}")
        if key.startswith(_RESERVED_PREFIX) or key == _QUEUE:
            raise argparse.ArgumentTypeError(f"a warm-up Pod's {key} cannot be overridden")
        return key, value

    return read


def _name(text: str) -> str:
    problem = object_name_problem(text)
    if problem:
        raise argparse.ArgumentTypeError(f"{problem}: {text!r}")
    return text
