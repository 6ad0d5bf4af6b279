"""Record new and changed scenarios with Compose, then compare dray with the recordings."""

import argparse
import sys
from collections import Counter, defaultdict

from tests.differential import parallel_runner
from tests.differential.imported import Stage, Verdict, is_accepted, judge_scenario, run_on_server
from tests.differential.runner import format_transcript, run_scenario
from tests.differential.scenario import Spelling, load_recording, load_scenarios, save_recording


def record(scenarios, start, run):
    """Store Compose's results; print its output where a step fails, which may be a mistake."""
    with start as compose:
        for scenario, (results, outputs) in parallel_runner.run_all(run, compose, scenarios):
            save_recording(scenario, results)
            print(f"recorded    {scenario.name}", flush=True)
            if any("exit" in result for result in results):
                print(format_transcript(scenario, outputs))


def check(scenarios, spelling, nodes):
    """Print a verdict for each scenario, and return whether none failed."""
    verdicts = Counter()
    with parallel_runner.start_dray(spelling, nodes) as dray:
        for scenario, report in parallel_runner.run_all(
            parallel_runner.check_scenario, dray, scenarios
        ):
            verdict = "FAILED" if report else "deliberate" if scenario.differences else "same"
            verdicts[verdict] += 1
            print(f"{verdict:11} {scenario.name}\n{report}".rstrip(), flush=True)
    counts = ", ".join(f"{count} {word}" for word, count in verdicts.items())
    print(f"{len(scenarios)} scenarios with `{spelling}`: {counts}")
    return not verdicts["FAILED"]


def measure(scenarios, stage):
    """Print each script's verdict and the shares of each area, and return whether all pass."""
    verdicts = defaultdict(Counter)
    with parallel_runner.start_server(stage) as server:
        for scenario, (verdict, report) in parallel_runner.run_all(
            judge_scenario, server, scenarios
        ):
            verdicts[scenario.area][verdict] += 1
            print(f"{verdict:11} {scenario.name}\n{report}".rstrip(), flush=True)
    for area, counts in verdicts.items():
        shares = ", ".join(f"{counts[verdict]} {verdict}" for verdict in Verdict)
        print(f"{counts.total()} scripts of `{area}`, {stage}: {shares}")
    return all(is_accepted(verdict, stage) for counts in verdicts.values() for verdict in counts)


def main():
    """Run the command, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.differential", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="AREA_OR_NAME", help="may have wildcards")
    parser.add_argument("--record", action="store_true", help="only record, also unchanged ones")
    parser.add_argument("--nodes", type=int, default=parallel_runner.NODES, help="of the cluster")
    parser.add_argument("--spelling", type=Spelling, choices=list(Spelling), help="only this one")
    stages = [Stage.IMPORTED, Stage.MOVED]
    parser.add_argument("--stage", type=Stage, choices=stages, help="of an imported server")
    args = parser.parse_args()
    scenarios = load_scenarios(*args.patterns)
    if not scenarios:
        parser.error("no scenario matches")
    outdated = [s for s in scenarios if args.record or load_recording(s) is None]
    if group := [s for s in outdated if not s.before]:
        record(group, parallel_runner.start_compose(), run_scenario)
    if group := [s for s in outdated if s.before]:
        record(group, parallel_runner.start_server(Stage.COMPOSE), run_on_server)
    if args.record:
        return 0
    verdicts = []
    if group := [s for s in scenarios if not s.before]:
        spellings = [args.spelling] if args.spelling else Spelling
        verdicts += [check(group, spelling, args.nodes) for spelling in spellings]
    if group := [s for s in scenarios if s.before]:
        verdicts += [measure(group, stage) for stage in ([args.stage] if args.stage else stages)]
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
