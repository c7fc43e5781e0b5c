// Operates the buttons and dialogs of dmiod's Cockpit page in the browser tests.
import type { Page } from 'puppeteer-core';

export const SUBMIT = '[role=dialog] button[type=submit]';
/** The checkbox with which the user confirms that a leg may be overwritten. */
export const OVERWRITE = '#dialog-overwrite';
const ERROR = '[role=dialog] [role=alert]';
/** By default, Puppeteer checks a condition in every animation frame, which keeps the browser busy. */
export const POLLING = { polling: 50 } as const;

/**
 * Waits for an element and clicks it. Use this instead of `page.click`, which clicks coordinates and
 * can miss, because a status update may move the element and a dialog slides in by 24 pixels.
 */
export async function click(page: Page, selector: string): Promise<void> {
  await page.waitForSelector(selector);
  await page.$eval(selector, (element) => (element as HTMLElement).click());
}

/** Clicks the button with the given accessible name, and waits until its dialog has the focus. */
export async function openDialog(page: Page, label: string): Promise<void> {
  await click(page, `button[aria-label=${JSON.stringify(label)}]`);
  await page.waitForSelector('[role=dialog] :focus');
}

/**
 * Replaces the content of a text field, as if the user had deleted it and pasted `text`. If the host
 * has unused disks, the text field of a leg has to be revealed first.
 */
export async function fill(page: Page, field: string, text: string): Promise<void> {
  const hasList = (await page.$(`select#field-${field}`)) !== null;
  if (hasList) await page.select(`#field-${field}`, 'other');
  const selector = `input#field-${field}${hasList ? '-path' : ''}` as const;
  await page.waitForSelector(selector);
  await page.focus(selector);
  await page.$eval(selector, (input) => input.select());
  await page.keyboard.press('Backspace');
  await page.keyboard.sendCharacter(text);
}

/** Submits the dialog, and returns the error that the dialog shows, or null if the dialog closes. */
async function submitAndWait(page: Page): Promise<string | null> {
  await click(page, SUBMIT);
  await page.waitForFunction(
    (button, error) =>
      document.querySelector(button) === null ||
      document.querySelector(`body:has(${error}) ${button}:not([aria-disabled=true])`) !== null,
    POLLING,
    SUBMIT,
    ERROR,
  );
  return page.evaluate((error) => document.querySelector(error)?.textContent ?? null, ERROR);
}

/** Submits the dialog, whose command must succeed. */
export async function submit(page: Page): Promise<void> {
  expect(await submitAndWait(page)).toBeNull();
}

/** Submits the dialog, whose command must fail, and returns the text of the error. */
export async function submitRefused(page: Page): Promise<string> {
  const error = await submitAndWait(page);
  expect(error).not.toBeNull();
  return error ?? '';
}

/** Waits until the first element that matches `selector` contains `text`. */
export async function waitForText(page: Page, selector: string, text: string): Promise<void> {
  await page.waitForFunction(
    (where, what) => document.querySelector(where)?.textContent.includes(what),
    POLLING,
    selector,
    text,
  );
}
