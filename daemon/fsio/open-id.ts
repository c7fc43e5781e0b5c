let lastOpenId = 0;

/** Of one opening of a file or an export, in this process. Descriptors have their numbers again and again. */
export function nextOpenId(): number {
  lastOpenId += 1;
  return lastOpenId;
}
