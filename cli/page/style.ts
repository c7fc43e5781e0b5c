/*
 * Selects the light or dark theme for dmiod's page in Cockpit, the web console for Linux servers.
 */

/**
 * Copies the user's Cockpit theme to the root element's `data-style` attribute, now and on every
 * change. page.css uses the attribute, and the value `auto` leaves the choice to the browser.
 */
export function followTheme(): void {
  const applyTheme = (): void => {
    const theme = localStorage.getItem('shell:style') ?? 'auto';
    document.documentElement.dataset['style'] = theme;
  };
  // Cockpit sends `cockpit-style` to this frame's own window. The `storage` event reports a change
  // that the surrounding frame made to localStorage.
  addEventListener('cockpit-style', applyTheme);
  addEventListener('storage', applyTheme);
  applyTheme();
}
