package monitor

import (
	"fmt"
	"strconv"
)

// earlierSummarySeparator precedes the number of dead letters that a requeue has included although they were not selected.
const earlierSummarySeparator = " with earlier "

func requeueSummary(requeued, earlier int) string {
	summary := fmt.Sprintf("requeued %d", requeued)
	if requeued > 0 && earlier > 0 {
		summary += earlierSummarySeparator + strconv.Itoa(earlier)
	}
	return summary
}

// withEarlierDeadLetters explains why a requeue has changed more than was selected. count comes from the URL.
func withEarlierDeadLetters(n notice, count string) notice {
	earlier, err := strconv.Atoi(count)
	if err != nil || earlier <= 0 || !n.Changed {
		return notice{}
	}
	n.Text += " To keep the order, the selection was extended by " + pluralize(earlier, "earlier dead letter", "earlier dead letters") + "."
	return n
}
