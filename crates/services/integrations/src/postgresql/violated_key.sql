-- Describes the index that has refused a row. $1 is a JSON object with its schema and name, the name
-- of the table, and the columns that Sluice sets. Returns:
-- * the columns of the key,
-- * a condition under which the current row of the table has the key of the row `sent`,
-- * whether the table has no other key.
SELECT
    array_remove(array_agg(attname::text), NULL),
    concat_ws(' AND ', pg_get_expr(indpred, indrelid), string_agg(
        format('%s = (SELECT %s FROM (SELECT sent.*) AS own)', part, coalesce(computed, part)),
        ' AND '
    )),
    is_only
FROM (SELECT $1::jsonb AS target) AS parameter
CROSS JOIN pg_index AS key
JOIN pg_class ON pg_class.oid = indexrelid
JOIN pg_namespace ON pg_namespace.oid = relnamespace
CROSS JOIN LATERAL (
    SELECT count(*) = 1 AS is_only FROM pg_index AS other
    WHERE other.indrelid = key.indrelid AND (other.indisunique OR other.indisexclusion)
) AS keys
CROSS JOIN generate_series(1, indnkeyatts) AS number
-- A column or an expression.
CROSS JOIN pg_get_indexdef(indexrelid, number, false) AS part
LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[number - 1]
-- A default, or the expression of a generated column.
LEFT JOIN LATERAL (
    SELECT format('(%s)::%s', pg_get_expr(adbin, adrelid), format_type(atttypid, atttypmod))
    FROM pg_attrdef
    WHERE adrelid = attrelid AND adnum = attnum AND NOT target -> 'columns' ? attname
) AS defaults (computed) ON true
WHERE nspname = (target ->> 'schema')::name AND relname = (target ->> 'index')::name
    -- For a compressed chunk, TimescaleDB does not name the index.
    OR target ->> 'index' IS NULL
        AND indrelid = (target ->> 'table')::regclass AND indisunique AND is_only
GROUP BY indexrelid, pg_get_expr(indpred, indrelid), is_only
