{{- /* The longest pause, in seconds, between two runs of a cron schedule in UTC. A schedule that never runs counts as
       yearly. */}}
{{- define "raftstorage.longestPause" }}
{{- $macros := dict "@hourly" "0 * * * *" "@daily" "0 0 * * *" "@midnight" "0 0 * * *" "@weekly" "0 0 * * 0" "@monthly" "0 0 1 * *" }}
{{- $fields := ternary (get $macros . | default "0 0 1 1 *") (lower .) (hasPrefix "@" .) | splitList " " | compact }}
{{- $minutes := include "raftstorage.cronValues" (list (index $fields 0) 0 59 list) | fromJsonArray }}
{{- $hours := include "raftstorage.cronValues" (list (index $fields 1) 0 23 list) | fromJsonArray }}
{{- $days := include "raftstorage.cronDayGap" $fields | int }}
{{- /* A pause lies between two days, between two hours of one day, or between two minutes of one hour. */}}
{{- $minuteSpan := sub (last $minutes) (first $minutes) }}
{{- $betweenDays := sub (mul 1440 $days) (add (mul 60 (sub (last $hours) (first $hours))) $minuteSpan) }}
{{- $betweenHours := sub (mul 60 (include "raftstorage.largestStep" $hours)) $minuteSpan }}
{{- max $betweenDays $betweenHours (include "raftstorage.largestStep" $minutes) | mul 60 }}
{{- end }}

{{- /* The largest difference between neighbours in a sorted list of numbers, or 0. */}}
{{- define "raftstorage.largestStep" }}
{{- $largest := 0 }}
{{- range $i, $value := rest . }}{{ $largest = sub $value (index $ $i) | max $largest }}{{ end }}
{{- $largest }}
{{- end }}

{{- /* A sorted JSON list of the numbers that a cron field selects. The parameters are the field, its lowest and its
       highest number, and the names of the numbers from the lowest on. */}}
{{- define "raftstorage.cronValues" }}
{{- $field := first . }}
{{- $lowest := index . 1 }}
{{- $highest := index . 2 }}
{{- range $i, $name := last . }}{{ $field = replace $name (toString (add $lowest $i)) $field }}{{ end }}
{{- $selected := list }}
{{- range splitList "," $field }}
{{- if not (regexMatch "^([*?]|[0-9]{1,2}(-[0-9]{1,2})?)(/0*[1-9][0-9]*)?$" .) }}
{{- fail (printf "cannot read %q in backup.schedule, backup.trial.schedule, pack.schedule or verify.schedule: write *, a number or a range, with an optional /STEP" .) }}
{{- end }}
{{- $parts := splitList "/" . }}
{{- $hasStep := eq (len $parts) 2 }}
{{- $bounds := regexReplaceAll "[*?]" (first $parts) (printf "%d-%d" $lowest $highest) | splitList "-" }}
{{- $start := atoi (first $bounds) }}
{{- $stop := ternary $highest (atoi (last $bounds)) (and $hasStep (eq (len $bounds) 1)) }}
{{- if or (lt $start $lowest) (gt $stop $highest) (gt $start $stop) }}
{{- fail (printf "%q in backup.schedule, backup.trial.schedule, pack.schedule or verify.schedule is out of range: use rising numbers from %d to %d" . $lowest $highest) }}
{{- end }}
{{- $selected = concat $selected (untilStep $start (int (add1 $stop)) (ternary (atoi (last $parts)) 1 $hasStep)) }}
{{- end }}
{{- $sorted := list }}
{{- range until (int (add1 $highest)) }}{{ if has . $selected }}{{ $sorted = append $sorted . }}{{ end }}{{ end }}
{{- toJson $sorted }}
{{- end }}

{{- /* The largest number of days from one day on which the five cron fields select a run to the next such day. */}}
{{- define "raftstorage.cronDayGap" }}
{{- $monthNames := list "jan" "feb" "mar" "apr" "may" "jun" "jul" "aug" "sep" "oct" "nov" "dec" }}
{{- $dates := include "raftstorage.cronValues" (list (index . 2) 1 31 list) | fromJsonArray }}
{{- $months := include "raftstorage.cronValues" (list (index . 3) 1 12 $monthNames) | fromJsonArray }}
{{- $weekdays := include "raftstorage.cronValues" (list (index . 4) 0 6 (list "sun" "mon" "tue" "wed" "thu" "fri" "sat")) | fromJsonArray }}
{{- /* If both the dates and the weekdays are restricted, a day needs to match only one of the two fields. */}}
{{- $wildcard := "(^|,)[*?](/1)?(,|$)" }}
{{- $needsBoth := or (regexMatch $wildcard (index . 2)) (regexMatch $wildcard (index . 4)) }}
{{- /* The calendar repeats after 28 years. January 1, 2023 was a Sunday. */}}
{{- $day := 0 }}
{{- $previous := -1 }}
{{- $gap := 0 }}
{{- range $i := until (ternary 1 348 (and (eq (len $dates) 31) (eq (len $months) 12))) }}
{{- $length := index (list 31 (ternary 29 28 (eq (mod $i 48) 13)) 31 30 31 30 31 31 30 31 30 31) (mod $i 12) }}
{{- if has (float64 (add1 (mod $i 12))) $months }}
{{- range until $length }}
{{- $hasDate := has (float64 (add1 .)) $dates }}
{{- $hasWeekday := has (float64 (mod (add $day .) 7)) $weekdays }}
{{- if ternary (and $hasDate $hasWeekday) (or $hasDate $hasWeekday) $needsBoth }}
{{- if ge $previous 0 }}{{ $gap = sub (add $day .) $previous | max $gap }}{{ end }}
{{- $previous = add $day . }}
{{- end }}
{{- end }}
{{- end }}
{{- $day = add $day $length }}
{{- end }}
{{- $gap | default 366 }}
{{- end }}
