// Formats numbers, times and enum values.

export const number = (value: number | bigint) => value.toLocaleString('en');

export const counted = (value: number | bigint, noun: string) =>
  `${number(value)} ${noun}${Number(value) === 1 ? '' : 's'}`;

export const sum = (values: number[]) => values.reduce((total, value) => total + value, 0);

export const viewersOf = (nodes: { viewers: number[] }[]) => sum(nodes.flatMap(({ viewers }) => viewers));

/** Turns the name of an enum value, such as `SCREEN_SHARE`, into words. */
export const words = (name: string | undefined) => name?.toLowerCase().replaceAll('_', ' ') ?? 'unknown';

export const sentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** Formats milliseconds since 1970 in the browser's time zone, with the date unless it is today's. Empty for 0. */
export function time(ms: number | bigint | undefined): string {
  if (!ms) return '';
  const at = new Date(Number(ms));
  const isToday = at.toDateString() === new Date().toDateString();
  return isToday ? clock(ms) : `${day(ms)} ${clock(ms)}`;
}

export const day = (ms: number | bigint): string => new Date(Number(ms)).toLocaleDateString('en-GB', { day: 'numeric', month: 'short' });

export const clock = (ms: number | bigint): string => new Date(Number(ms)).toLocaleTimeString('en-GB');

/** Formats a delay, in seconds from 1 s. */
export const short = (ms: number): string => (ms < 1000 ? measured(ms, 'ms') : measured(ms / 1000, 's', 1));

/** Formats a length of time in its two largest units, up to hours. */
export function lengthOf(seconds: number | bigint): string {
  const whole = Math.max(0, Math.round(Number(seconds)));
  const [hours, minutes] = [Math.floor(whole / 3600), Math.floor(whole / 60) % 60];
  if (hours) return `${number(hours)}\u00a0h ${minutes}\u00a0min`;
  return `${minutes ? `${minutes}\u00a0min ` : ''}${whole % 60}\u00a0s`;
}

export function bytes(value: bigint | number): string {
  const power = Math.min(4, Math.floor((Number(value).toFixed().length - 1) / 3));
  return `${(Number(value) / 1000 ** power).toFixed(power ? 1 : 0)} ${['B', 'kB', 'MB', 'GB', 'TB'][power]}`;
}

/** Formats a measurement that may be absent. */
export const measured = (value: number | undefined, unit: string, digits = 0) =>
  value === undefined ? '–' : `${value.toFixed(digits)}\u00a0${unit}`;
