package batch

import "time"

const (
	minPause = time.Second
	maxPause = 30 * time.Second
)

// pause is a period in which a Group batches nothing, so that a request for an unavailable shard delays no other.
// The Group's mutex guards it.
type pause struct {
	until  time.Time // zero before the first pause
	length time.Duration
}

func (p *pause) isActive(now func() time.Time) bool {
	return !p.until.IsZero() && now().Before(p.until)
}

// start begins a pause, unless one is active. It lasts twice as long as a previous one that has ended recently.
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
