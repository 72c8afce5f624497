// The inputs of dialogs and filters, and the results of an action.

import { useEffect, useRef, type InputHTMLAttributes } from 'react';

export const Field = ({ label, ...input }: { label: string } & InputHTMLAttributes<HTMLInputElement>) => (
  <label className="field">
    {label}
    <input spellCheck={false} {...input} />
  </label>
);

export const NameField = () => <Field label="Name" name="name" placeholder="Letters, digits and ._-@" maxLength={64} required />;

/** A day or a time that filters a view. `change` gets only whole and valid values, or an empty one. */
export function TimeField(props: { label: string; type: 'date' | 'datetime-local'; value: string; change: (value: string) => void }) {
  const { label, type, value, change } = props;
  const input = useRef<HTMLInputElement>(null);
  // React does not control the value, because a year passes through 0002 and 0020 while it is typed.
  useEffect(() => {
    if (input.current && input.current !== document.activeElement) input.current.value = value;
  }, [value]);
  const [min, max] = ['2000-01-01', '2999-12-31'].map((day) => (type === 'date' ? day : `${day}T00:00`));
  return (
    <label>
      {label}
      <input ref={input} type={type} min={min} max={max} onChange={({ target }) => target.validity.valid && change(target.value)} />
    </label>
  );
}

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
