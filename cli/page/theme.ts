/*
 * Follows the light or dark theme that the user has chosen in Cockpit, the web console for Linux
 * servers.
 */
import { useSyncExternalStore } from 'react';

const DARK_CLASS = 'pf-v6-theme-dark';
const DARK_QUERY = '(prefers-color-scheme: dark)';
/** Only for listeners. Chromium drops a pending `change` event of an object whose `matches` is read. */
const prefersDark = matchMedia(DARK_QUERY);

/**
 * Calls `listener` whenever the theme may have changed, and returns a function that unsubscribes.
 * Cockpit's shell shows this page in an iframe and stores the theme in localStorage, so the browser
 * sends a `storage` event for each change.
 */
function subscribe(listener: () => void): () => void {
  addEventListener('storage', listener);
  prefersDark.addEventListener('change', listener);
  return () => {
    removeEventListener('storage', listener);
    prefersDark.removeEventListener('change', listener);
  };
}

/** Returns true if the theme is dark. Cockpit's setting `auto` leaves the choice to the browser. */
function isDark(): boolean {
  const theme = localStorage.getItem('shell:style') ?? 'auto';
  return theme === 'dark' || (theme === 'auto' && matchMedia(DARK_QUERY).matches);
}

/** Applies Cockpit's theme to the document, now and on every change. */
export function followTheme(): void {
  const applyTheme = () => void document.documentElement.classList.toggle(DARK_CLASS, isDark());
  subscribe(applyTheme);
  applyTheme();
}

export function useIsDark(): boolean {
  return useSyncExternalStore(subscribe, isDark);
}
