package batch

import "time"

const (
	minPause = time.Second
	maxPause = 30 * time.Second
)

// pause is a period in which a Group sends every request alone. While a shard is down, one request for that shard would
// otherwise delay all the other requests in its batch. The Group's mutex guards the pause.
type pause struct {
	until  time.Time // zero before the first pause
	length time.Duration
}

func (p *pause) isActive(now func() time.Time) bool {
	return !p.until.IsZero() && now().Before(p.until)
}

// start begins a pause, unless one is active. If the previous pause has ended recently, the new one lasts twice as long, up
// to maxPause.
func (p *pause) start(now time.Time) {
	switch sinceEnd := now.Sub(p.until); {
	case sinceEnd < 0:
		return
	case sinceEnd < 2*p.length:
		p.length = min(2*p.length, maxPause)
	default:
		p.length = minPause
	}
	p.until = now.Add(p.length)
}
