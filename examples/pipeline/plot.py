"""Plots the pipeline's result."""

from __future__ import annotations

from pathlib import Path

import pandas as pd

# The two panels share no colour, so each colour has one meaning in the whole figure.
AIRPORT_COLORS = {"EWR": "#0072B2", "JFK": "#E69F00", "LGA": "#009E73"}
DELAY_COLORS = {"at departure": "#404040", "at arrival": "#B8B8B8"}


def plot_delays(delays: pd.DataFrame, airlines: pd.DataFrame, path: Path) -> None:
    """Plot mean delays by week and airport, and by airline, from the weekly sums in `delays`."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, (left, right) = pyplot.subplots(1, 2, figsize=(14, 6), width_ratios=[3, 2])
    weekly = delays.groupby(["week", "origin"], as_index=False)[["flights", "dep_delay"]].sum()
    for origin, of_airport in weekly.groupby("origin"):
        left.plot(
            of_airport["week"],
            of_airport["dep_delay"] / of_airport["flights"],
            label=str(origin),
            color=AIRPORT_COLORS[str(origin)],
        )
    left.set(title="Mean delay at departure, by week", ylabel="minutes")
    left.legend(title="airport")
    left.grid(alpha=0.3)
    left.tick_params(axis="x", labelrotation=30)
    names = dict(zip(airlines["carrier"], airlines["name"], strict=True))
    sums = delays.groupby("carrier")[["flights", "dep_delay", "arr_delay"]].sum()
    means = sums[["dep_delay", "arr_delay"]].div(sums["flights"], axis=0).sort_values("dep_delay")
    means.index = pd.Index([names.get(carrier, carrier) for carrier in means.index])
    means.columns = pd.Index(["at departure", "at arrival"])
    means.plot.barh(ax=right, width=0.8, color=DELAY_COLORS)
    right.set(title="Mean delay, by airline", xlabel="minutes", ylabel="")
    right.grid(axis="x", alpha=0.3)
    figure.tight_layout()
    figure.savefig(path, dpi=110)
    pyplot.close(figure)
