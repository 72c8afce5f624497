// The inputs and results of an action's dialog.

import type { InputHTMLAttributes } from 'react';

export const Field = ({ label, ...input }: { label: string } & InputHTMLAttributes<HTMLInputElement>) => (
  <label className="field">
    {label}
    <input spellCheck={false} {...input} />
  </label>
);

export const NameField = () => <Field label="Name" name="name" placeholder="Letters, digits and ._-@" maxLength={64} required />;

export const Checkbox = ({ label, name, value }: { label: string; name: string; value: boolean }) => (
  <label>
    <input type="checkbox" name={name} defaultChecked={value} />
    {label}
  </label>
);

/** `options` has a text for each value. */
export const Choice = (props: { label: string; name: string; value?: string; options: [value: string | number, text: string][] }) => (
  <label className="field">
    {props.label}
    <select name={props.name} defaultValue={props.value}>
      {props.options.map(([value, text]) => (
        <option key={value} value={value}>
          {text}
        </option>
      ))}
    </select>
  </label>
);

export const textOf = (form: FormData, name: string) => String(form.get(name) ?? '').trim();

/** Splits a field at commas and spaces. */
export const listOf = (form: FormData, name: string) => textOf(form, name).split(/[\s,]+/).filter(Boolean);

/** Values that only one response has. A click selects one. */
export const ShownOnce = ({ of }: { of: Record<string, string> }) => (
  <>
    <p className="notice">Copy this now. It is never shown again.</p>
    {Object.entries(of).map(([label, value]) => (
      <div key={label}>
        <small>{label}</small>
        <pre className="secret">{value}</pre>
      </div>
    ))}
  </>
);
