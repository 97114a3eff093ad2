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

// FormatTotal returns the time until all work was done, or the limit of FullPlan if the backlog did not end.
func (f *Figures) FormatTotal() string {
	if f.Backlog == nil {
		return fmt.Sprintf("over %.0f s", FullPlan.TotalSeconds(f))
	}
	return fmt.Sprintf("%.1f s", FullPlan.TotalSeconds(f))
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
