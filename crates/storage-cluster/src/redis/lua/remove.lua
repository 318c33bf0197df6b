-- Deletes a queue. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation. Returns how many entries were deleted, plus those that were trimmed
-- while in flight.
local m = load(false)
if not m then return 0 end
call('DEL', unpack(KEYS))
return m.depth + #m.trimmed / 6
