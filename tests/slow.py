"""The tests that `make test` leaves to `make slow`, so that it stays quick.

A test is slow if it has the marker `slow` or `needs`, runs a whole plugin through the fixture
`node`, or is listed here. List a file whose tests start processes, build something, or take more
than about a third of a CPU second each.
"""

from __future__ import annotations

from typing import Final

SLOW: Final = (
    "tests/emulator/hubs/test_hub_clients.py",
    "tests/emulator/hubs/test_modelscope_sdk.py",
    "tests/emulator/test_clock_service.py",
    "tests/emulator/test_command.py",
    "tests/emulator/test_control.py",
    "tests/emulator/test_determinism.py",
    "tests/emulator/test_kubelet_",
    "tests/emulator/test_node_lifecycle.py",
    "tests/emulator/test_pytest_plugin.py",
    "tests/repository/test_chart.py::test_every_value_has_an_effect",
    "tests/repository/test_gate.py",
    "tests/repository/test_mutants.py::test_a_mutant_that_hangs",
    "tests/repository/test_mutants.py::test_only_a_mutant",
    "tests/repository/test_package.py",
    "tests/repository/test_patience.py",
    "tests/repository/test_programs.py",
    "tests/repository/test_site.py",
    "tests/repository/test_suite.py",
    "tests/repository/test_verdicts.py",
    "tests/unit/cli/doctor/",
    "tests/unit/cli/processes/",
    "tests/unit/cli/test_free_artifacts.py",
    "tests/unit/cli/test_models.py",
    "tests/unit/cli/test_pull.py",
    "tests/unit/cli/test_verify.py",
    "tests/unit/cli/test_wait.py",
    "tests/unit/decisions/chain/test_choice.py",
    "tests/unit/decisions/node/test_waiting.py",
    "tests/unit/demo/test_demo.py",
    "tests/unit/download/test_limits.py",
    "tests/unit/download/test_random_faults.py",
    "tests/unit/download/test_reuse.py",
    "tests/unit/download/test_throttle.py",
    "tests/unit/download/test_turns.py",
    "tests/unit/download/test_with_hub.py",
    "tests/unit/installed/",
    "tests/unit/node/test_process.py",
    "tests/unit/peers/test_other_trees.py",
    "tests/unit/peers/test_steering.py",
    "tests/unit/signatures/test_resolving.py",
    "tests/unit/sources/real/",
    "tests/unit/store/media/",
    "tests/unit/store/test_failing_calls.py",
    "tests/unit/store/test_power_cuts.py",
    "tests/unit/store/test_random_histories.py",
    "tests/unit/store/test_soak.py",
    "tests/unit/store/test_disk_pressure.py",
    "tests/unit/test_hostile_objects.py",
    "tests/unit/test_silent_server.py",
    "tests/unit/worker/controllers/test_bucket_checks.py",
    "tests/unit/worker/test_api_server_failures.py",
    "tests/unit/worker/test_certificates.py::test_no_handshake_fails_during_rotation",
    "tests/unit/worker/test_many_writers.py",
    "tests/unit/worker/test_rotation.py",
)
"""The prefixes of the slow tests' pytest node ids."""
