// Entry point of the demo page.

import { createRoot } from 'react-dom/client';

import '../parts/parts.css';
import './demo.css';
import { App } from './App';

const root = document.getElementById('root');
if (!root) throw new Error('the page has no #root');
createRoot(root).render(<App />);
