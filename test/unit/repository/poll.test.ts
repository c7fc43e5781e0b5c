// Tests the polling helper that the other tests share (support/util/poll.ts).
import { pollUntil } from '../../support/util/poll.ts';

describe('pollUntil', () => {
  it('checks the condition until it is true', async () => {
    let checks = 0;
    await pollUntil(() => Promise.resolve((checks += 1) === 3));
    expect(checks).toBe(3);
  });

  it('quotes the condition in the timeout error', async () => {
    await expect(pollUntil(() => false, { timeoutMs: 0 })).rejects.toThrow(
      'timed out after 0 s waiting until () => false',
    );
  });

  it('calls a description function only at the timeout, so that it can include recent output', async () => {
    let output = '';
    const condition = (): boolean => {
      output = 'starting';
      return false;
    };
    await expect(pollUntil(condition, { timeoutMs: 0, description: () => output })).rejects.toThrow(
      'waiting until starting',
    );
  });
});
