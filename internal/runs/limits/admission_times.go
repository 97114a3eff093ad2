package limits

import "time"

// admissionTimes holds the times at which a passLoop admitted its latest tickets, oldest first.
type admissionTimes []time.Time

// A slot counts as reused quickly if it is assigned twice within quickSlotReuseWindow. When work ends that fast, the passes limit the
// throughput. A passLoop then waits briefly for more holders to finish, so that one pass refills several slots.
const quickSlotReuseWindow = 60 * time.Millisecond

func (a *admissionTimes) recordAdmission() {
	*a = append(*a, time.Now())[max(len(*a)+1-2*maxAdmissionsPerPass, 0):]
}

// areSlotsReusedQuickly reports whether more tickets were admitted in the last quickSlotReuseWindow than the limit now has holders. If so,
// some work has begun and ended within that window.
func (a admissionTimes) areSlotsReusedQuickly(holders int) bool {
	return len(a) > holders && time.Since(a[len(a)-1-holders]) < quickSlotReuseWindow
}
