-- This file is the first part of every queue script (see `script.rs`). In all of them, `m` is the
-- queue's meta string, as decoded by `load`.
--
-- A queue consists of a meta string (KEYS[1]), a list of entries (KEYS[2]) and sometimes a hash of
-- spilled entries (KEYS[3]). Each entry is one message (see `entry.rs`). Unless stated otherwise, a
-- connection is a client's MQTT connection. Its epoch is higher than those of the client's earlier
-- connections. The incarnation identifies the session that owns the queue.
--
-- The list contains the entries with the sequence numbers `base` to `next - 1`. An entry that was
-- acknowledged before an earlier one is replaced by an empty string until it reaches the head of
-- the list. If there are too many empty strings, the remaining entries are spilled: they move to
-- the hash. A queue that is over its limit also spills the entries that were sent.
--
-- Field types are `struct.pack` codes. The meta string contains, little endian:
--   version B, incarnation c8, epoch c8 (big endian), final term c8, next I6, base I6,
--   sent below I6, depth I4, spilled I4;
--   the counts (H each) of the four lists below: last sources, id ranges, early PUBRECs and
--   trimmed entries; the length of the identity H;
--   the identity;
--   for each partition, the last source that was appended: log incarnation and partition c12,
--   offset I8, index I4 (`expire.lua` keeps its state in one such record);
--   ranges of reserved packet ids: first sequence number I6, first id H, count H;
--   entries whose PUBREC arrived before they were appended: I6;
--   entries that were trimmed while in flight: I6.
-- "Sent below" is the send position: a connection has reported that it sent the entries below this
-- sequence number. When the connection ends, it reports its final send position. "Final term" is
-- the Redis master's term (see `connection.rs`) at the time of that report, or zero if the send
-- position is not final. The depth is the number of unacknowledged entries, including spilled ones.
-- A source is the position of a message in the publish log. An entry is trimmed if it is removed
-- because the queue is over its limit.
--
-- ARGV[1] is the identity: the kind of the queue, and the id of its client or group. A long id is
-- replaced by its hash, and stored in full in KEYS[4]. ARGV[2] is the incarnation.
--
-- Functions that are rarely needed are defined after the common case: each definition takes time
-- whenever the script reaches it. A script blocks all other Redis clients, so it must not search or
-- copy a part of the meta string once per entry.
local pack, unpack_at, sub = struct.pack, struct.unpack, string.sub
local FORM = '<Bc8c8c8I6I6I6I4I4HHHHH'
local ZERO = '\0\0\0\0\0\0\0\0'

-- Redis does not undo the writes of a failed script, so repeating the script could duplicate or
-- remove entries. Errors that occur after a write are therefore marked with "SLUICE": Sluice never
-- retries a call whose error contains that word.
local has_written = false
-- A script sets this if `save` is the only call that follows its first write. `call` then skips the
-- ACL checks for all other commands.
local only_saves = false
local function call(command, ...)
  if not has_written then
    has_written = command ~= 'GET' and command ~= 'LRANGE' and command ~= 'LINDEX' and
      command ~= 'HGET' and command ~= 'HEXISTS' and command ~= 'HKEYS'
    -- Refuse the first write if an ACL denies a command that may follow it. The node retries the
    -- call (`REFUSALS` in `pipeline.rs`). Redis 6 cannot check this.
    if has_written and redis.acl_check_cmd then
      local function check(name, ...)
        if not redis.acl_check_cmd(name, ...) then
          error('ACL failure in script: the user needs permission to run ' .. name)
        end
      end
      check('SET', KEYS[1], '')
      if not only_saves then
        local list, hash = KEYS[2], KEYS[3]
        check('DEL', list, hash)
        check('RPUSH', list, '')
        check('LSET', list, '0', '')
        check('LTRIM', list, '0', '0')
        check('LRANGE', list, '0', '0')
        check('LINDEX', list, '0')
        check('HSET', hash, '', '')
        check('HDEL', hash, '')
        check('HGET', hash, '')
        check('HEXISTS', hash, '')
        check('HKEYS', hash)
      end
    end
    return redis.call(command, ...)
  end
  local reply = redis.pcall(command, ...)
  if type(reply) == 'table' and reply.err then
    error('SLUICE a script failed after a write: ' .. reply.err)
  end
  return reply
end

-- Reads and decodes the meta string. Returns nil if there is no queue. Unless `any` is set, also
-- returns nil if the queue's incarnation differs from ARGV[2].
local function load(any)
  local s = call('GET', KEYS[1])
  if not s then return nil end
  local version, incarnation, epoch, final_term, next, base, sent_below, depth, spilled, sources,
    ranges, pubrecs, trimmed, id, at = unpack_at(FORM, s)
  if version ~= 1 then error('SLUICE this queue was written by a later version') end
  local known = sub(s, at, at + id - 1)
  if known ~= ARGV[1] then error('SLUICE two ids share this key') end
  if not any and incarnation ~= ARGV[2] then return nil end
  local sources_at = at + id
  local ranges_at = sources_at + sources * 24
  local pubrecs_at = ranges_at + ranges * 10
  local trimmed_at = pubrecs_at + pubrecs * 6
  return {
    incarnation = incarnation, epoch = epoch, final_term = final_term, next = next, base = base,
    sent_below = sent_below, depth = depth, spilled = spilled, id = known, has_new_epoch = false,
    last_sources = sub(s, sources_at, ranges_at - 1),
    id_ranges = sub(s, ranges_at, pubrecs_at - 1),
    early_pubrecs = sub(s, pubrecs_at, trimmed_at - 1),
    trimmed = sub(s, trimmed_at),
  }
end

local function save(m)
  call('SET', KEYS[1], pack(FORM, 1, m.incarnation, m.epoch, m.final_term, m.next, m.base,
    m.sent_below, m.depth, m.spilled, #m.last_sources / 24, #m.id_ranges / 10, #m.early_pubrecs / 6,
    #m.trimmed / 6, #m.id) .. m.id .. m.last_sources .. m.id_ranges .. m.early_pubrecs .. m.trimmed)
end

-- Returns whether the caller's epoch is older than the queue's. If the caller's epoch is newer, it
-- replaces the one in `m`. A caller with epoch zero is never fenced.
local function fenced(m, epoch)
  if epoch == m.epoch or epoch == ZERO then return false end
  local high, low = unpack_at('>I4I4', epoch)
  local stored_high, stored_low = unpack_at('>I4I4', m.epoch)
  if high < stored_high or (high == stored_high and low < stored_low) then return true end
  m.epoch, m.has_new_epoch = epoch, true
  return false
end
