-- For wrk: sends the requests of a file in turn. Arguments: METHOD FILE BODY_BYTES, with one path per line of FILE.
local requests, next_request = {}, 0

function init(args)
  local body = args[1] == "PUT" and string.rep("x", tonumber(args[3])) or nil
  for path in io.lines(args[2]) do
    requests[#requests + 1] = wrk.format(args[1], path, nil, body)
  end
end

function request()
  next_request = next_request % #requests + 1
  return requests[next_request]
end

function done(summary)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  print(string.format("result %d %d %d", summary.requests, summary.duration, failed))
end
