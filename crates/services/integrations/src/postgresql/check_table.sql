-- Finds definitions that would make the table refuse every row, or every repeat. Returns the setting
-- to change and the reason. $1 is a JSON object with the name of the table and the columns that
-- Sluice sets.
WITH target AS (
    SELECT ($1::jsonb ->> 'table')::regclass AS id, $1::jsonb -> 'columns' AS columns
)
SELECT 'fields', format('expected an expression for the column %I, which is NOT NULL', attname)
FROM target
JOIN pg_attribute ON attrelid = target.id
JOIN pg_type ON pg_type.oid = atttypid
WHERE attnum > 0 AND NOT target.columns ? attname AND (
    -- json_populate_recordset checks a domain before the column's default applies.
    typnotnull
    OR attnotnull AND NOT atthasdef AND attidentity = '' AND typdefault IS NULL
        -- A trigger may set the column. 7 = ROW (1) + BEFORE (2) + INSERT (4).
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = target.id AND tgtype & 7 = 7)
)
UNION ALL
SELECT 'clientConfiguration.table',
    format('the constraint %I is DEFERRABLE, which ON CONFLICT does not support', conname)
FROM target
JOIN pg_constraint ON conrelid = target.id
-- Primary keys, unique constraints and exclusion constraints.
WHERE condeferrable AND contype IN ('p', 'u', 'x')
