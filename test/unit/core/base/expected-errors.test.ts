// Tests the helpers with which `catch` handlers name their errors, on errors that Node really throws.
import { createPrivateKey } from 'node:crypto';
import { stat } from 'node:fs/promises';

import { AssertionError } from '../../../../core/base/assert.ts';
import {
  fallBackOn,
  ignore,
  isOperationalError,
  isSystemError,
} from '../../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../../core/control/error.ts';

const capture = (action: () => unknown): Promise<unknown> =>
  Promise.resolve()
    .then(action)
    .catch((error: unknown) => error);

const missing = await capture(() => stat('/nonexistent/file'));
const refusal = new ControlError('busy', 'the device is busy');

describe('fallBackOn', () => {
  it('yields the fallback for a listed code of a system error or a ControlError', () => {
    expect([missing, refusal].map(fallBackOn(['ENOENT', 'busy'], 7))).toEqual([7, 7]);
  });

  it('yields the fallback for an error that the predicate accepts', () => {
    expect(fallBackOn(isSystemError, 7)(missing)).toBe(7);
  });

  it.each([
    ['a list of codes', ['EIO']],
    ['a predicate', isControlError],
  ])('throws the same error again if %s does not match it', async (_, expected) => {
    expect(await capture(() => fallBackOn(expected, 7)(missing))).toBe(missing);
    expect(await capture(() => ignore(expected)(missing))).toBe(missing);
  });
});

it.each([
  ['a failed system call', missing, true, true],
  ['a ControlError', refusal, false, true],
  ['a plain error', new Error('blkid is not installed'), false, true],
  ['an invalid key', await capture(() => createPrivateKey('')), false, true],
  ['a path that Node rejects', await capture(() => stat('a\0b')), false, true],
  ['a rejection with null', null, false, true],
  ['a failed assertion', new AssertionError('a file closed twice'), false, false],
  ['a TypeError of the language', await capture(() => [].reduce((sum) => sum)), false, false],
])('classifies %s', (_, error, isSystem, isOperational) => {
  expect(isSystemError(error)).toBe(isSystem);
  expect(isOperationalError(error)).toBe(isOperational);
});
