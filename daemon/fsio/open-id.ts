let openings = 0;

/** Of one opening of a file or an export, in this process. Descriptors have their numbers again and again. */
export function nextOpening(): number {
  openings += 1;
  return openings;
}
