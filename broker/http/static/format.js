// Numbers, sizes and times as people read them. A missing value is a dash.

const orDash = (format) => (value) => (value == null ? "–" : format(value));

export const count = orDash((value) => value.toLocaleString("en"));
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const compact = orDash((value) =>
  value.toLocaleString("en", { notation: "compact", maximumFractionDigits: value < 10 || value >= 1000 ? 1 : 0 }));

export const bytes = orDash((value) => {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 4);
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const duration = orDash((ms) => {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 1) return `${Math.max(Math.round(ms), 0)} ms`;
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor(seconds / 60) % 60} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor(seconds / 3600) % 24} h`;
});

// Swedish formatting is ISO 8601 in the browser's time zone.
export const clock = (ms) => new Date(ms).toLocaleTimeString("sv");
export const timestamp = (ms) => (ms < 0 ? "–" : new Date(ms).toLocaleString("sv"));
export const span = (first, last) => (first === last ? `${first}` : `${first}–${last}`);

export const topicLink = (topic, tab = "messages") => `#/topics/${encodeURIComponent(topic)}/${tab}`;
export const groupLink = (group) => `#/groups/${encodeURIComponent(group)}`;
