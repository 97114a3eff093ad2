package overload

import (
	"fmt"
	"time"
)

// FullPlan is the plan of the published figures.
var FullPlan = Plan{
	Callers: []int{128, 1024}, Ramp: time.Second, Peak: 2 * time.Second, Normal: 3 * time.Second,
	Overload: 20 * time.Second, MaxBacklog: 45 * time.Second, Window: time.Second, Grace: 5 * time.Second,
}

// FormatBacklog returns Backlog, or the limit of FullPlan if the backlog did not end.
func (f *Figures) FormatBacklog() string {
	if f.Backlog == nil {
		return fmt.Sprintf("over %.0f s", FullPlan.MaxBacklog.Seconds())
	}
	return fmt.Sprintf("%.1f s", *f.Backlog)
}

// FormatRecovery returns Recovery, or the limit of FullPlan if latency did not return to normal.
func (f *Figures) FormatRecovery() string {
	switch {
	case f.Backlog == nil:
		return "not reached"
	case f.Recovery == nil:
		return fmt.Sprintf("over %.0f s", (RecoveryWindows * FullPlan.Window).Seconds())
	}
	return fmt.Sprintf("%.0f s", *f.Recovery)
}
