// The value that lets a library's `<style>` elements pass the content security policy. The server sets it per page load.

export const STYLE_NONCE = document.querySelector<HTMLMetaElement>("meta[property=csp-nonce]")?.nonce ?? "";
