// Entry point of the console.

import { QueryClientProvider } from '@tanstack/react-query';
import { createRoot } from 'react-dom/client';

import '../parts/parts.css';
import './admin.css';
import './agents.css';
import { queries, takeTokenFromLink } from './api';
import { App } from './App';

takeTokenFromLink();
addEventListener('hashchange', takeTokenFromLink);

const root = document.getElementById('root');
if (!root) throw new Error('the page has no #root');
createRoot(root).render(
  <QueryClientProvider client={queries}>
    <App />
  </QueryClientProvider>,
);
