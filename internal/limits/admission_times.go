package limits

import "time"

// admissionTimes holds the times of a turn's latest admissions, oldest first.
type admissionTimes []time.Time

// quickSlotReuseWindow is the time within which a slot must be used again for the cost of the passes to limit the throughput.
const quickSlotReuseWindow = 60 * time.Millisecond

func (a *admissionTimes) recordAdmission() {
	*a = append(*a, time.Now())[max(len(*a)+1-2*maxAdmissionsPerPass, 0):]
}

// areSlotsReusedQuickly reports whether more tickets than the limit has holders were admitted within fastTurnover.
func (a admissionTimes) areSlotsReusedQuickly(holders int) bool {
	return len(a) > holders && time.Since(a[len(a)-1-holders]) < quickSlotReuseWindow
}
