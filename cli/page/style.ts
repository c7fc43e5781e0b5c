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
  // Cockpit shows this page in an iframe and stores the theme in localStorage. It announces a theme
  // change with a `cockpit-style` event on the iframe's window, and the browser sends a `storage`
  // event when the surrounding page changes localStorage.
  addEventListener('cockpit-style', applyTheme);
  addEventListener('storage', applyTheme);
  applyTheme();
}
