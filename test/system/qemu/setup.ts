// Jest's global setup for this suite, which builds the guest.
export { buildImage as default } from './image.ts';
