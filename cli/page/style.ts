/** Light or dark as the user has Cockpit, or else the browser. */
export function followTheme(): void {
  const applyTheme = (): void => {
    const theme = localStorage.getItem('shell:style') ?? 'auto';
    document.documentElement.dataset['style'] = theme;
  };
  // Of this frame's own window; the other is of the frame around it.
  addEventListener('cockpit-style', applyTheme);
  addEventListener('storage', applyTheme);
  applyTheme();
}
