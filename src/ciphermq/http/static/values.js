// Formats numbers, sizes and times for people.

export const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

export function formatValue(value, kind, nowMs) {
  if (value === null || value === undefined) return "";
  switch (kind) {
    case "count": return WHOLE.format(value);
    case "bytes": return bytes(value);
    case "per_second":
    case "rate": return `${number(value)}/s`;
    case "byte_rate": return `${bytes(value)}/s`;
    case "seconds": return duration(value);
    case "since": return `${span((nowMs - value) / 1000)} ago`;
    case "until": return value > nowMs
      ? `in ${span((value - nowMs) / 1000)}`
      : `expired ${span((nowMs - value) / 1000)} ago`;
    default: return String(value);
  }
}

// Whole numbers are exact; small fractions keep three digits.
export function number(value) {
  return (value < 100 ? SHORT : WHOLE).format(value);
}

function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  for (; value >= 1024 && at < units.length - 1; at++) value /= 1024;
  return `${number(value)} ${units[at]}`;
}

const UNITS = [["days", 86400], ["h", 3600], ["min", 60]];

// Formats an age, rounded down to a whole unit.
function span(seconds) {
  const [unit, size] = UNITS.find(([, each]) => seconds >= 2 * each) || ["s", 1];
  return `${WHOLE.format(Math.floor(Math.max(0, seconds) / size))} ${unit}`;
}

// Formats a configured duration without rounding it.
function duration(seconds) {
  const fits = ([, size]) => seconds >= 2 * size && seconds % size === 0;
  const [unit, size] = UNITS.find(fits) || ["s", 1];
  return `${(seconds / size).toLocaleString("en")} ${unit}`;
}
