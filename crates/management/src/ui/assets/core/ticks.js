// Chooses the values on the vertical axis of a chart.

/** Returns three or four round values from zero to at least `max`. */
export function niceTicks(max, isBinary = false) {
    const min = isBinary ? 1024 : 1;
    if (max === 0) return [0, min];
    const stepMin = (isBinary ? Math.max(max, min) : max) / 3;
    const base = isBinary ? 2 : 10;
    const power = base ** Math.floor(Math.log(stepMin) / Math.log(base) + 1e-9);
    const step = (isBinary ? [1, 2] : [1, 2, 2.5, 5, 10])
        .map((factor) => factor * power)
        .find((value) => value >= stepMin - 1e-9 && (isBinary || power >= 10 || Number.isInteger(value) || max < 1));
    const ticks = [0];
    while (ticks.at(-1) < max || ticks.length < 2) ticks.push(ticks.length * step);
    return ticks;
}
