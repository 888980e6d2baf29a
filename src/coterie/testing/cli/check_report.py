"""Prints the review of `coterie check`."""

import click

from coterie._ops.cli.output import echo, print_json, visible

from ..review import DesignFinding, Review

_MAX_EVIDENCE = 6


def print_review(review: Review, *, as_json: bool) -> None:
    """Print the answers to the review's design questions, and then the mistakes that it found."""
    if as_json:
        print_json(
            {
                "answers": [each._asdict() for each in review.answers],
                "findings": [_facts(each) for each in review.findings],
                "silenced": [_facts(each) | {"reason": each.reason()} for each in review.silenced],
                "unread": review.unread,
                "engine_problem": review.engine_problem or None,
            }
        )
        return
    for question, answer, evidence, unseen in review.answers:
        echo(f"{question} {click.style(visible(answer), bold=True)}")
        for fact in evidence[:_MAX_EVIDENCE]:
            echo(f"    {visible(fact)}")
        if len(evidence) > _MAX_EVIDENCE:
            echo(f"    and {len(evidence) - _MAX_EVIDENCE} more, which --json shows")
        echo(click.style(f"    not seen: {visible(unseen)}", dim=True))
    for finding in review.findings:
        place = click.style(visible(f"{finding.place}:"), fg="red", bold=True)
        echo(f"\n{place} {visible(finding.problem)} [{finding.rule}]")
        echo(f"    {click.style(visible(finding.remedy), fg='cyan')}")
        if finding.reason() == "":
            echo("    its comment gives no reason, and so does not silence it")
    _print_summary(review)


def _print_summary(review: Review) -> None:
    count = len(review.findings)
    if count == 0:
        summary = "No findings. The rules detect only the common form of each mistake."
    elif count == 1:
        summary = "One finding."
    else:
        summary = f"{count} findings."
    summary = click.style(summary, bold=True)
    if review.silenced:
        summary += f" {len(review.silenced)} silenced."
    echo(f"\n{summary}")
    if count:
        echo(f"To accept one, end its line with: # coterie: ignore[{review.findings[0].rule}] REASON")
    if review.unread:
        echo(visible(f"Not reviewed, for lack of source: {', '.join(review.unread)}."))
    if review.engine_problem:
        echo(visible(f"The engine was not reviewed: {review.engine_problem}"))
    echo("The design checklist in the docs has the questions that only you or a test can answer.")


def _facts(finding: DesignFinding) -> dict[str, object]:
    file, _, line = str(finding.place).rpartition(":")
    return {
        "rule": finding.rule,
        "file": file,
        "line": int(line),
        "problem": finding.problem,
        "remedy": finding.remedy,
    }
