// Jest's global setup for this suite, which installs the tools and builds the images.
import { prepareImages } from './images.ts';

const GUEST_TEST = 'test/system/kubelets/guest.test.js';

export default function setUp(config: { testPathPatterns: { patterns: string[] } }): Promise<void> {
  const { patterns } = config.testPathPatterns;
  const selectsGuest = (pattern: string): boolean => new RegExp(pattern, 'i').test(GUEST_TEST);
  return prepareImages({ hasGuest: patterns.length === 0 || patterns.some(selectsGuest) });
}
